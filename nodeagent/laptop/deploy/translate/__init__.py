"""The second stage of `deploy`: translates a `Project` into the Engine's specs."""
