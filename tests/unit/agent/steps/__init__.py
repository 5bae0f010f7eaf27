"""Each step: what is there in, plan out."""
