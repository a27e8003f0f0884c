"""The vision encoder of a first stage, from mlx-vlm's processors, towers and projectors. `models.formats.vision` lists the types."""
