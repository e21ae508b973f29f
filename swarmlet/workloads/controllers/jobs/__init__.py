"""The job controller: start job runs, track their progress and expire their history."""
