"""What protects the connections of a dict: a shared secret, TLS certificates and access tokens."""
