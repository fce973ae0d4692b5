"""`make soak`: a supervised stack runs on its schedules, while an application writes and processes are killed.

`scenario` has the policy and the times, `writers` the application, and `stack` the faults. `campaign` runs them, and
`verdicts` judges what they have recorded.
"""
