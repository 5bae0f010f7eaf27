"""Each way to install nodeagent, and what can go wrong on the first run."""
