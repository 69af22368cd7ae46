# usage: smoke.pl PORT USER TOKEN. The commands of a small program, with Redis.pm.
use strict;
use warnings;
use Redis;

sub check { my ($what, $holds) = @_; die "$what\n" unless $holds }

my ($port, $user, $token) = @ARGV;
my $store = Redis->new(server => "127.0.0.1:$port", username => $user, password => $token);

my ($key, $bytes) = ("app:\xff\0", "\xff\xfe\0\r\n\x80");
$store->set($key, $bytes);
check("bytes", $store->get($key) eq $bytes);

check("SET XX", !defined $store->set("app:text", "no", "XX"));
check("SET NX", $store->set("app:text", "one", "NX", "EX", 100) eq "OK");
check("SET NX again", !defined $store->set("app:text", "two", "NX"));
my $left = $store->ttl("app:text");
check("TTL", $left > 90 && $left <= 100);
check("APPEND", $store->append("app:text", " more") == 8);
check("EXPIRE", $store->expire("app:text", 1000) && $store->ttl("app:text") > 900);

check("INCR", $store->incr("app:number") == 1);
$store->mset("app:a" => 1, "app:b" => 2);
my @several = $store->mget("app:a", "app:missing", "app:b");
check("MGET", @several == 3 && $several[0] == 1 && !defined $several[1] && $several[2] == 2);

# A command with a function does not wait for its reply.
my @numbers;
$store->incr("app:number", sub { my ($reply, $error) = @_; push @numbers, $error // $reply }) for 1 .. 100;
$store->wait_all_responses;
check("a pipeline", "@numbers" eq "@{[2 .. 101]}");

my ($cursor, @found) = (0);
do {
    ($cursor, my $page) = $store->scan($cursor, "MATCH", "app:*", "COUNT", 2);
    push @found, @$page;
} while $cursor;
check("SCAN", @found == 5);
check("DEL", $store->del(@found, "app:missing") == 5);

$store->set("app:short", "one", "PX", 100);
select(undef, undef, undef, 0.01) while defined $store->get("app:short");
check("an error", !eval { $store->lpush("app:list", "one"); 1 } && $@ =~ /unknown command 'LPUSH'/);
$store->quit;
