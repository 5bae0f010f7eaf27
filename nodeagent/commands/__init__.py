"""The verbs that people type, in the groups of `--help`: a file for each, or for a few together.

Such a file has the verb's options, its help and what it prints; one of the three programs does the
work. `cli.py` imports the file and calls its `add_to(verbs)`, which adds the verb's parser and
names the function that runs it. That function gets the parsed arguments and returns an exit code.

Everything heavy is imported in the function that needs it, so that the program starts fast.
"""
