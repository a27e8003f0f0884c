"""Images in a prefill: their positions, their encoding and their features. Read `image_encoding` first."""
