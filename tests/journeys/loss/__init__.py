"""A cluster loses more and more: its leader, addresses, members, and at last all servers."""
