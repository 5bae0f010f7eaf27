"""The images and directories that `deploy` sends to the cluster, and that its servers keep."""
