"""Which model a name means, and under which names models are listed. Read `model_names` first."""
