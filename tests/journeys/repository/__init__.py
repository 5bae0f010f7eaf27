"""A typical repository goes from `git clone` to an answer, without a registry or an edit."""
