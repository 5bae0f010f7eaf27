"""nodeagent turns a fresh cloud machine into a working member of a Docker Swarm cluster, alone."""

__version__ = "0.8.0"
#: Tells two builds of one version apart, and says nothing of their order. A build writes it
#: into the self-contained file; a checkout and the wheel have none.
__build__ = ""
