"""Access to everything outside the program: protocols, their data types, and the adapters."""
