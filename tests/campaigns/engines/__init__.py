"""Docker's options, images and classic Swarm, on each Engine that the lab has."""
