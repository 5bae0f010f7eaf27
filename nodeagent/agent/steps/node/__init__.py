"""The steps that prepare the machine itself: identity, disks, kernel, DNS and routing rules."""
