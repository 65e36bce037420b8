"""Runs whole clusters in simulated time, on a simulated network and simulated disks: `simulate(seed)`."""

from replidict.testing.simulator.loop import Violation
from tests.simulator.run_under_faults import Result, simulate

__all__ = ["Result", "Violation", "simulate"]
