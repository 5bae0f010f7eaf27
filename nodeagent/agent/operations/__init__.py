"""Operations that a person runs once on a node, such as `recover`, `reset` and `bake`."""
