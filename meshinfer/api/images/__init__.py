"""The images of requests: `parts` finds them, and `reader` has them fetched (`urls`) and decoded (`process`, `decoding`)."""
