"""The manual's examples as they are printed, the release build, and the lab."""
