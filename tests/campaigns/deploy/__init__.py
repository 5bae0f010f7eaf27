"""`nodeagent deploy`: releases, failures, pinned data, public stack files and its speed."""
