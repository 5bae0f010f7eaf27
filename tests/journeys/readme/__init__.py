"""The README as it is printed, on machines with a kernel of their own."""
