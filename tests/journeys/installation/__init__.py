"""The ways onto a machine and off it again. Each file has machines of its own."""
