"""What a machine meets in its life: options, a pause, a clone, rotations, updates, its end."""
