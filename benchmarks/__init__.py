"""Measures what replidict costs, compared with other systems in the same run: `python -m benchmarks --list`.

How the figures are made:

1. Each node is a process of its own, on loopback. All files are on one file system.
2. Only calls of the public API are timed, one by one, with `time.perf_counter`.
3. The threads that measure run in the process of their node. etcd can't be embedded, so its clients are in a process of
   their own, connected to the leader or to a follower. Those of hashicorp/raft are goroutines in its nodes.
4. The same loop (`measure.py`) drives all systems, with the same keys and values. Only one system runs at a time, and
   the rounds of the systems alternate. Figures are medians of `--runs` rounds.
5. Ratios compare figures of the same run. Unlike the figures themselves, they also hold on other machines.
"""
