"""Joins two network interfaces, and delays TCP packets from and to some ports. Ends with its standard input, or with an interface.

Arguments: two interfaces, the delay in seconds, and the ports, separated by commas. Prints an empty line when it is ready.
"""

import errno
import heapq
import itertools
import select
import socket
import struct
import sys
import time

SOL_PACKET, ADD_MEMBERSHIP, VIRTUAL_HEADER = 263, 1, 15
PROMISCUOUS, OUTGOING, ALL_PROTOCOLS = 1, 4, 3
RECEIVE_BUFFER_FORCED = 33
# Size of the virtio-net header, which describes a packet's pending checksum and segmentation.
HEADER_BYTES = 10


def open_interface(name):
    it = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    it.setsockopt(SOL_PACKET, VIRTUAL_HEADER, 1)
    it.setsockopt(socket.SOL_SOCKET, RECEIVE_BUFFER_FORCED, 1 << 25)
    membership = struct.pack("iHH8s", socket.if_nametoindex(name), PROMISCUOUS, 0, b"")
    it.setsockopt(SOL_PACKET, ADD_MEMBERSHIP, membership)
    it.bind((name, ALL_PROTOCOLS))
    return it


def is_delayed(packet, ports):
    ethernet = packet[HEADER_BYTES:]
    if ethernet[12:14] != b"\x08\x00" or ethernet[23] != socket.IPPROTO_TCP:
        return False
    tcp = 14 + (ethernet[14] & 15) * 4
    return any(port in ports for port in struct.unpack("!HH", ethernet[tcp : tcp + 4]))


def main():
    first, second = open_interface(sys.argv[1]), open_interface(sys.argv[2])
    other = {first: second, second: first}
    delay, ports = float(sys.argv[3]), {int(port) for port in sys.argv[4].split(",")}
    waiting, number = [], itertools.count()
    print(flush=True)
    while True:
        now = time.monotonic()
        while waiting and waiting[0][0] <= now:
            _, _, target, packet = heapq.heappop(waiting)
            target.send(packet)
        timeout = waiting[0][0] - now if waiting else None
        for source in select.select([first, second, sys.stdin], [], [], timeout)[0]:
            if source is sys.stdin:
                return
            packet, address = source.recvfrom(1 << 17)
            if address[2] == OUTGOING:
                continue
            if is_delayed(packet, ports):
                heapq.heappush(waiting, (now + delay, next(number), other[source], packet))
            else:
                other[source].send(packet)


try:
    main()
except OSError as error:
    if error.errno not in (errno.ENETDOWN, errno.ENXIO):
        raise
