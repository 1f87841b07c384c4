"""XA with ActiveMQ's client, whose branch in doubt outlasts its brokers."""

import unittest

from site_of_openwire import Program, Stage, full_run_only, java, url_of, wait_for


class Xa(unittest.TestCase):
    def test_a_branch_of_two_brokers_is_committed_through_a_third_after_both_are_killed(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b0")
        flags = f"{etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0 --lease 3 --ensemble 1 --write-quorum 1 --ack-quorum 1"
        first, second, third = (on.serve(f"broker {flags} --openwire-port 0") for _ in range(3))
        on.connect(third)
        manager = Program(on, "Xa.java")
        manager.do(f"prepare {url_of(first)} {url_of(second)}")
        first.kill()
        second.kill()
        wait_for(lambda: on.attempt("admin transactions list-xa public/default").returncode == 0)
        (branch,) = on.admin("transactions list-xa public/default")
        self.assertEqual((branch["xid"], branch["sends"], branch["acknowledgements"]), ("1:04:01", 2, 1))
        manager.do(f"recover {url_of(third)}")
        self.assertEqual(on.admin("transactions list-xa public/default"), [])

    @full_run_only
    def test_the_same_calls_pass_on_activemq(self):
        on = self.enterContext(Stage())
        control = url_of(on.serve(java("ActiveMq.java"), program="java"))
        Program(on, "Xa.java").do(f"prepare {control}", f"recover {control}")
