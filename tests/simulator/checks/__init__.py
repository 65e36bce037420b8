"""What a simulated cluster is checked for: `invariants` after every step, and `healing` after the last fault."""
