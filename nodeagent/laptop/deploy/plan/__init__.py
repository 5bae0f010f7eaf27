"""The fifth stage of `deploy`: compares the specs with the cluster, without side effects."""
