"""`nodeagent deploy`: checks stack files, deploys them, and waits for the result."""
