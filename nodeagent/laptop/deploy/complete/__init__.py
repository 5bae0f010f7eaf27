"""The third stage of `deploy`: completes the specs with what their images declare."""
