"""A name server on loopback for the arguments `NAME=IPV4`. It prints a line when it listens."""

import socket
import sys

import dns.message
import dns.rdatatype
import dns.rrset


def main() -> None:
    addresses = dict(argument.split("=") for argument in sys.argv[1:])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 53))
        sys.stdout.write("listening\n")
        sys.stdout.flush()
        while True:
            packet, client = server.recvfrom(512)
            reply = dns.message.make_response(dns.message.from_wire(packet), recursion_available=True)
            question = reply.question[0]
            address = addresses.get(question.name.to_text(omit_final_dot=True))
            if address and question.rdtype == dns.rdatatype.A:
                reply.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", address))
            server.sendto(reply.to_wire(), client)


if __name__ == "__main__":
    main()
