"""Request fields that all protocols share, their defaults, and what they do. Read `model_defaults` first."""
