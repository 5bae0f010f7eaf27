"""What a journey and a campaign share about one subject: its set-up, steps and assertions."""
