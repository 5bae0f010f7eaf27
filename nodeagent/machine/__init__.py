"""Everything outside the program, with a folder for each system: the only code with side effects.

A protocol says what an adapter does, and is all that a step knows of it; `Host` in protocols.py has
one for each system. tests/contract runs the same tests on each adapter and on its stand-in.
"""

import warnings

# A release does not include the libraries with which requests would guess encodings.
warnings.filterwarnings("ignore", "Unable to find acceptable character detection")
