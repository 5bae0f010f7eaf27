"""The checks `host.*` of the machine itself: disks, memory, clock, kernel and packages."""
