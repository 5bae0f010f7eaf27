"""The steps by which servers look after the cluster's nodes: removal, promotion and labels."""
