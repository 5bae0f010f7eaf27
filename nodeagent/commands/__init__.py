"""The commands that people type. A module defines one command, or a few small ones.

`cli.py` imports the module and calls its `add_to(commands)`, which adds the command's parser and
sets the function that runs it. That function receives the parsed arguments and returns an exit
code. Most of the work is done by a module of the same name in `agent/`, `diagnose/` or `laptop/`.
Heavy dependencies are imported inside the function that needs them, so that the program starts
fast.
"""
