"""Programs that benchmarks start in the network namespace of a node or of the LAN."""
