"""Coverage-guided fuzzing of untrusted input. ``make fuzz`` runs the targets and fails on a finding."""
