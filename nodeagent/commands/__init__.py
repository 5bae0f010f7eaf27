"""The verbs that people type, in the groups of `--help`: a file for each, or for a few together.

A file whose name ends in `_flags` reads the command line, and calls a module of one of the three
programs. That module has what the verb does, refuses and prints. The other files have the verb's
output, too.

`cli.py` imports the file and calls its `add_to(verbs)`, which adds the verb's parser and names the
function that runs it. That function gets the parsed arguments and returns an exit code. Everything
heavy is imported in the function that needs it, so that the program starts fast.
"""
