"""What every copy of the dict does, in a member or in any other program: writes, reads, leases, locks and watches."""
