"""The checks `ag.*`, and the findings that come from the steps of the agent."""
