"""What crosses the network: activations between stages, and tensor groups. Read `activations` first."""
