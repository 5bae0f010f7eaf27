"""The adapters: one module for each outside system, and the only code with side effects.

The protocols in machine/protocols.py say what an adapter does, and are all that the rest of the
program knows of it. tests/contract runs the same tests on each adapter and on its stand-in.
"""

import warnings

# A release does not include the libraries with which requests would guess encodings.
warnings.filterwarnings("ignore", "Unable to find acceptable character detection")
