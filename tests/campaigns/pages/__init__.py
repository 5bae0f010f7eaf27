"""The pages, examples and builds, done as they are printed; and the lab itself."""
