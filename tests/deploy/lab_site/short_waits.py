"""The seconds that the laboratory's deploy commands wait, by the dotted names of the constants."""

SHORT_WAITS = {
    "gossip.deploy.rented.fleet.DELETE_CONFIRM_S": 0.0,  # the mock cloud lists a new machine immediately
    "gossip.deploy.rented.fleet.POLL_EVERY_S": 0.5,
    "gossip.deploy.ssh.measuring.STEP_TIMING_S": 0.5,  # how long training steps are timed
    "gossip.deploy.ssh.measuring.BANDWIDTH_TEST_S": 1.0,  # time limit of a bandwidth test
}
