"""The encrypted file of a backup, and the programs that make and send it."""
