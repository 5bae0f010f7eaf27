"""The verbs that people type: a module for each, or for a few small ones.

`cli.py` imports the module and calls its `add_to(verbs)`, which adds the verb's parser and names
the function that runs it. That function gets the parsed arguments and returns an exit code. What
the verb does is mostly in the module of the same name in one of the three programs. Everything
heavy is imported in the function that needs it, so that the program starts fast.
"""
