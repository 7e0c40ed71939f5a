"""What benchmarks share: the cluster, the measured programs and their peers, and the report."""
