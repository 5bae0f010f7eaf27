"""The verbs that people type, in the groups of `--help`: a file for each, or for a few together.

Where one of the three programs has a module for a verb, that module also has what the verb refuses,
asks and prints. The file here then only reads the command line, and its name ends in `_flags`.

`cli.py` imports the file and calls its `add_to(verbs)`, which adds the verb's parser and names the
function that runs it. That function gets the parsed arguments and returns an exit code. Everything
heavy is imported in the function that needs it, so that the program starts fast.
"""
