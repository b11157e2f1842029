"""The beginning of a program whose first argument is "gevent" or "eventlet"."""

PATCH = """
import os, signal, subprocess, sys, threading, time, warnings

def patch():
    warnings.simplefilter("ignore")
    if sys.argv[1] == "eventlet":
        # Its resolver can import truststore, for which `monkey_patch` prints a traceback even without coterie.
        os.environ["EVENTLET_NO_GREENDNS"] = "yes"
        import eventlet
        eventlet.monkey_patch()
    else:
        from gevent import monkey
        monkey.patch_all()

def together(work, count):
    threads = [threading.Thread(target=work) for _ in range(count)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]

def wait_for(condition):
    while not condition():
        time.sleep(0.01)
"""
