"""What takes too long for the gate: variants, random draws, timings and virtual machines."""
