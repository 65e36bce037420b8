"""What runs the benchmarks: the clusters, their processes and jobs, and the loops that time them."""
