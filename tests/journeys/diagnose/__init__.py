"""Things break on a server and its worker; `diagnose` names them, and its advice repairs them."""
