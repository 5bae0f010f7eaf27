"""Many workers, many containers, large images, and a worker that floods its servers."""
