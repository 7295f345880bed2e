"""The locations of MySQL drivers and of the programs that use them."""

from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")
JDBC_JAR = Path("/usr/share/java/mariadb-java-client.jar")
