"""Adapters for all external systems, with a folder for each. No other code has side effects.

Each adapter implements a protocol, and steps depend only on that protocol. `Host` in protocols.py
holds one adapter for each system. tests/contract runs the same tests on each adapter and its fake.
"""

import warnings

# A release does not include the libraries with which requests would guess encodings.
warnings.filterwarnings("ignore", "Unable to find acceptable character detection")
