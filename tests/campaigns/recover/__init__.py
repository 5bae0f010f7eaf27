"""`nodeagent recover demo` on machines, after each kind of loss that a disk has survived."""
