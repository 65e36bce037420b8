"""What runs the benchmarks: the clusters, and the jobs of their processes."""
