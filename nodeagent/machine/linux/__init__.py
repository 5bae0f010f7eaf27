"""The operating system: files, packages, and what the kernel reports in /proc."""
