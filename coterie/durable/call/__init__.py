"""The parts that an actor uses inside a call: `self.node`, timers and its inbox."""
