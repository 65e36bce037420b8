"""What runs the benchmarks: the clusters, their processes, and the jobs that those are given."""
