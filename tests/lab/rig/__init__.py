"""What boots machines on the box: their network, images and disks, and the programs for that."""
