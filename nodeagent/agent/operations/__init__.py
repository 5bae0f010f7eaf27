"""What a person runs once on a node: `recover`, `reset`, `bake`, and the list of due updates."""
