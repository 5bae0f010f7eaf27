"""The verbs that people type: a file for each, or for a few that belong together.

Such a file has the verb's options, its help and what it prints; the work is done in `operations/`
and below. `cli.py` imports the file and calls its `add_to(verbs)`, which adds the verb's parser and
names the function that runs it. That function gets the parsed arguments and returns an exit code.

What several verbs share is in `shared_parser` (options), `common` (root, the agent's loop) and
`spec_argument` (spec files that people name). Everything heavy is imported in the function that
needs it, so that the program starts fast.
"""
