"""The third program: what runs on the owner's computer, and reaches the machines over SSH."""
