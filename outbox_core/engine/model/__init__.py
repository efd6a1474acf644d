"""What an effect, a claim, a job and an outcome are. No I/O."""
