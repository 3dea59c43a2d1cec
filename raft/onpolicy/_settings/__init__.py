"""The flags of the loop, their defaults, and the combinations that a run refuses."""
