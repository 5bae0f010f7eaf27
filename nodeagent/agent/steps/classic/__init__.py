"""The steps that only a classic Swarm needs: each Engine's TLS port, and Swarm's containers."""
