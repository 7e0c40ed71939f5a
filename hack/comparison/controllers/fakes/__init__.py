"""Stand-ins for the programs that work with a control plane. No container runs, and no volume has data."""
