"""Virtual machines: a kernel, GRUB, IPVS and ESP, which containers on one box do not have."""
