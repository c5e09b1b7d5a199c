"""Long soak, crash, fault and fuzz runs, and tests that run a short sample of each."""

REQUIRES = ("checkout",)
