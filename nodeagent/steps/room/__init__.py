"""Room on the disk: images that the Swarm has brought and needs no more go. See docs/engine.md."""
